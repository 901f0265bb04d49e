/** Resolves a name with Java's resolver and prints its addresses. */
public class Look {
  public static void main(String[] names) throws Exception {
    for (var address : java.net.InetAddress.getAllByName(names[0])) {
      System.out.println(address.getHostAddress());
    }
  }
}
